"""Helpers on top of the `Store` port: paged reads, merged commits, retries on conflict, and retention."""
