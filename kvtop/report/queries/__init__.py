"""The answers to ``--function`` and ``--route``, each in fewer than 100 lines."""
