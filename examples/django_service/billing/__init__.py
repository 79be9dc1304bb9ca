"""A Django project that bills orders."""
