"""These tests use the client's fixtures: a deployment, a broker and connections to it."""

from client.conftest import *  # noqa: F403
