"""Reads [{spec, after}] as JSON, and prints the next five times of each in UTC, according to cronsim. Times are Unix seconds."""

import json
import sys
from datetime import datetime, timezone
from itertools import islice

from cronsim import CronSim, CronSimError


def next_times(spec, after):
    try:
        return [int(at.timestamp()) for at in islice(CronSim(spec, datetime.fromtimestamp(after, timezone.utc)), 5)]
    except CronSimError:
        return None


json.dump([next_times(**case) for case in json.load(sys.stdin)], sys.stdout)
