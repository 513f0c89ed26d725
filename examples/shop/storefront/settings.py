import secrets

ROOT_URLCONF = "storefront.urls"
SECRET_KEY = secrets.token_hex()  # this project signs nothing
ALLOWED_HOSTS = ["shop.example"]  # the registration adds the address of the instance
