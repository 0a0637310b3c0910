"""cpkit deploys and maintains highly available Kubernetes clusters."""

__version__ = "0.3.0.dev0"
