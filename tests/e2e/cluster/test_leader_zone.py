"""One run of `tests.campaigns.leader_zone`, with the production time limits but without its targets for speed."""

import pytest

from tests.campaigns.leader_zone import measure_return

TIMEOUT_SECONDS = 150


@pytest.mark.thorough
@pytest.mark.timeout(2 * TIMEOUT_SECONDS)
def test_a_returning_voter_of_the_preferred_zone_leads_and_no_commit_fails():
    assert 30 <= measure_return(TIMEOUT_SECONDS).return_seconds < TIMEOUT_SECONDS
