"""The Admin gRPC service, for operators."""
