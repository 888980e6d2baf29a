"""The Django project of the benchmark `failover`, and of tests/deployment/test_patroni.py."""
