"""Helpers that every package can import: clocks, files, threads and logging.

`presence.py` decides whether a file is missing or a directory is empty. `key_service.py` fetches
secrets from a key service, and `key_service_watch.py` watches that service. `textfile.py` reads
text as editors and PowerShell save it, and `toml_writing.py` writes TOML. `linux_only.py` has what
Windows refuses, and `file_names.py` has Windows' rules for names.
"""
