"""A pytest plugin that gives tests a real sealog broker. See docs/guides/pytest.md.

pytest loads this package into every test run of an application, so it imports none of sealog's other packages. Their
names, such as `storage`, could collide with the application's.
"""

from pytest_sealog.process import BrokerError, SealogBroker

__all__ = ("BrokerError", "SealogBroker")
