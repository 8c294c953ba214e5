# Zensical's configuration. tools/site.py adds the navigation and the version.
site_name: gpustack-delivery
docs_dir: source
theme:
  font: false  # it would come from a network
  features: [navigation.tabs, navigation.indexes, navigation.footer, content.code.copy, search.highlight]
  icon: {logo: lucide/package-check}
  palette:
    # Without this entry, a browser keeps the scheme of its first visit for good.
    - {media: "(prefers-color-scheme)"}
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
plugins: [search, offline]
extra:
  homepage: index.html
  # Unless a polyfill has this name, `offline` loads one from a network.
  polyfills: [assets/iframe-worker.js]
extra_css: [assets/manual.css]
validation: false  # tools/site.py checks the built pages, the reports among them
markdown_extensions:
  - tables
  - sane_lists
  - md_in_html  # the entries of rules
  - pymdownx.highlight: {line_spans: __line, pygments_lang_class: true}  # manual.css wraps long lines
  - pymdownx.superfences
  - toc:
      permalink: true
      # The anchors of git hosts.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
