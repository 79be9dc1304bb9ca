"""``ciphermq dev``: a broker and the services under development, in one terminal."""
