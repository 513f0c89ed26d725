"""The storefront: a Django project."""
