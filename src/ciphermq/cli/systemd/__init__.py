"""The command that installs systemd units, and the units of each kind of program."""
