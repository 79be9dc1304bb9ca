"""The keys of other clients and of groups: fetched from the broker, verified and cached."""
