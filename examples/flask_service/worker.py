"""What `ciphermq run worker` imports."""

from blog import create_app
from blog.jobs import service

__all__ = ["app", "service"]

app = create_app()
