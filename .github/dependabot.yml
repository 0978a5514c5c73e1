# One pull request a month for each ecosystem.
version: 2
updates:
  - package-ecosystem: cargo
    directories: [/, /bench]
    schedule: { interval: monthly }
    # An update of openraft needs a review of its own: see src/consensus/raft.rs.
    groups:
      openraft: { patterns: ["openraft*"] }
      others: { patterns: ["*"] }
  - package-ecosystem: pip
    directories: [/client/python, /tests/tools]
    schedule: { interval: monthly }
    groups:
      all: { patterns: ["*"] }
  - package-ecosystem: gomod
    directories: [/client/go, /client/go/kubernetes/tests]
    schedule: { interval: monthly }
    groups:
      all: { patterns: ["*"] }
  - package-ecosystem: npm
    directories: [/client/typescript, /tests/tools]
    schedule: { interval: monthly }
    groups:
      all: { patterns: ["*"] }
  - package-ecosystem: maven
    directories: [/client/java, /tests/tools]
    schedule: { interval: monthly }
    groups:
      all: { patterns: ["*"] }
  - package-ecosystem: github-actions
    directories: [/]
    schedule: { interval: monthly }
    groups:
      all: { patterns: ["*"] }
