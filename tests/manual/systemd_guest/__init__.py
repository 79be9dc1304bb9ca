"""`make test-systemd`: the guide to one server, under a real systemd in an emulated machine."""
