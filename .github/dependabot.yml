# Compatible updates come in one pull request per ecosystem. The cooldown leaves time for a malicious version to be withdrawn.
version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule: { interval: monthly }
    cooldown: { default-days: 7 }
    commit-message: { prefix: Dependencies }
    groups:
      compatible: { update-types: [minor, patch] }
  - package-ecosystem: npm
    directory: /control-plane/console
    schedule: { interval: monthly }
    cooldown: { default-days: 7 }
    commit-message: { prefix: Dependencies }
    groups:
      compatible: { update-types: [minor, patch] }
  - package-ecosystem: github-actions
    directory: /
    schedule: { interval: monthly }
    cooldown: { default-days: 7 }
    commit-message: { prefix: Dependencies }
    groups:
      compatible: { update-types: [minor, patch] }
