"""How the suite selects, orders and speeds up its tests."""
