"""Products, orders and parcels."""
