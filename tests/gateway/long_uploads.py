"""Completions that wait for the leases of killed processes."""

import pytest
from test_upload_quotas import check_completion_after_killing


@pytest.mark.parametrize("members", [["cs2"], ["cs2", "leader"], ["gateway"]], ids="+".join)
def test_charge_and_sharing_survive(members):
    check_completion_after_killing(*members)
