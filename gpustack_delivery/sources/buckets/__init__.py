"""S3 buckets and Azure containers: one `SourceClient`, with a class for the API of each."""
