"""The parts of an ingest: buffers, file names, writing and hashing, and background tasks."""
