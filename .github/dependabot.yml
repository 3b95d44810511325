version: 2
updates:
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    # One pull request for all actions, because uploading and downloading artifacts must match.
    groups:
      actions:
        patterns: ["*"]
