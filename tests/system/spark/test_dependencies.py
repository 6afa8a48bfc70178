"""Reports when the Spark tests cannot run, so that they are not skipped silently."""

from tests.support.jvm.spark_packages import missing_spark_packages
from tests.support.toolchains import missing_toolchain


def test_the_spark_extra_is_installed() -> None:
    if missing := missing_spark_packages():
        missing_toolchain(", ".join(missing), "the Spark connector cannot be tested; install '.[pipeline]'")
