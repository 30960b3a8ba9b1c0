"""Delivery formats: pure transformations of the original request (docs/reference/forms.md).

``crowd.delivery.formats.encoder`` combines them according to a consumer's definition.
"""
