from tests.unit.pyspark_sealog.formats.conftest import topic, url

__all__ = ("topic", "url")
