version: 2

updates:
  - package-ecosystem: cargo
    directories: ["/", "/benches/peers", "/fuzz"]
    schedule:
      interval: weekly
    # One pull request for all of these, because the many crates of the AWS SDK are released together.
    groups:
      compatible:
        update-types: [minor, patch]

  - package-ecosystem: github-actions
    directory: "/"
    schedule:
      interval: weekly
