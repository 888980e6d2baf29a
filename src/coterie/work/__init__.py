"""Work that outlives its node: `workflows`, `schedules` and `actors`."""
