"""What test_real_containers.py needs: a host with Docker and Kubernetes, and images for it."""
