"""The Django project of the benchmark `upgrade`, which both releases can run."""
