"""A billing service on a company's Kafka, in two versions. See README.md."""
