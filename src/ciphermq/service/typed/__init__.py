"""Typed payloads: how a value becomes JSON, and how an annotation makes it a value again.

`encoding` and `decoding` are the entry points. Each other module has one rule:

- `records`, `shapes`: what a class or an annotation consists of.
- `writing`: pydantic writes its own classes, and msgspec writes everything else.
- `reading`: each part is read by the library that wrote it.
- `pydantic_parts`: what pydantic reads is validated as strictly as the rest.
- `unions`: a tag decides between classes. Without one, a single class must fit.
- `comparing`: what counts as the same value.
- `loose_fields`: a value that only doesn't fit its annotation is sent, with a warning.
- `misfits`: an error names only what is in the application's code.
- `documents`: splits JSON into parts without changing their text.
"""
