"""What can go wrong between a record's bytes and its value."""


class FormatError(Exception):
    """Base class. Raised itself if a library or protoc cannot run, which says nothing about any record."""


class RegistryError(FormatError):
    """The schema registry is unreachable or refuses a request. This says nothing about any record."""


class SchemaError(FormatError):
    """A schema does not exist in the registry, is invalid, or cannot be represented by its reader."""


class UnknownSchemaError(SchemaError):
    """The registry answers that it has no such schema id, subject or version."""


class DecodeError(FormatError):
    """A key or value is not valid in its format."""
