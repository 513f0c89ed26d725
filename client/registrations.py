"""The import path of ``RegistrationView`` up to version 0.4.0."""

from artemis.client.registration.registrations import RegistrationView

__all__ = ["RegistrationView"]
