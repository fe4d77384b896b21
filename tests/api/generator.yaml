content_type_overrides:
  application/x-tar: application/octet-stream
