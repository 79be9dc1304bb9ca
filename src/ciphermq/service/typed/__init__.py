"""Typed payloads: how a value becomes JSON, and how a handler's annotation turns that JSON back
into a value.

`encoding` and `decoding` are the entry points. Each other module has one rule:

- `records`, `shapes`: the fields of a class, and the types inside an annotation.
- `writing`: pydantic writes its own classes, and msgspec writes everything else.
- `reading`: each part of a value is read by the library that wrote that part.
- `pydantic_parts`: parts that pydantic reads are validated as strictly as the rest.
- `unions`: a tag, which is a field with a constant value, decides between a union's classes.
  Without a tag, exactly one class must fit.
- `comparing`: what counts as the same value.
- `columns`: a large value is examined column by column first, which is only a shortcut.
- `lossless`: a value that exactly fits classes without hooks needn't be read back.
- `loose_fields`: a value that doesn't fit its annotation is sent if all of its data arrives.
- `misfits`: an error quotes only names from the application's code, never the payload.
- `documents`: splits JSON into parts without changing their text.
"""
