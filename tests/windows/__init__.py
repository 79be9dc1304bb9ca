"""Tests on Windows, which `make test-windows` runs under Wine: see docs/internals/develop.md.

The files in this folder run only on Windows, and the others in `selection` on Linux too. The tests
in `from_linux` run on Linux, and start programs on both systems. ``WINDOWS_PYTHON=3.15`` chooses
another Python.

Under Wine, the fixture `database` uses a PostgreSQL on Linux, and a test that needs a server of its
own is skipped. Kill a process only while it waits, because Wine sometimes keeps a busy process's
socket open after a kill. For that reason ``ciphermq demo`` occasionally times out under Wine, and
its test passes ``--no-kill``.
"""
