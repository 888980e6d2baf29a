"""What several engines share. Nothing here depends on a particular server."""
