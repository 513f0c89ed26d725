import secrets

ROOT_URLCONF = "storefront.urls"
SECRET_KEY = secrets.token_hex()  # this project signs nothing
# Callers send the address of the instance as Host, which differs from machine to machine.
ALLOWED_HOSTS = ["*"]
