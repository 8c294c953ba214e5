"""All that the store knows about the formats of earlier releases.

- `migration` brings a cache to today's format when it is opened.
- `markers` converts an old marker as it is read, because commands also read caches that no plugin
  has opened, and because a full disk may keep the migration from storing the result.
- `first_check` says which files of an old tree must be hashed, which would take too long at the
  start. The check stores a marker of today's format.
- `partials` converts an old partial download when it resumes, because that needs its listing.

The latest release reads everything that these write, so the `layout` file stays as it is.
"""
