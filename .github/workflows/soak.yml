# Runs the suites that CI leaves out. The cache keeps the record of passes, so that the suites take turns.
name: Soak

on:
  schedule:
    - cron: '17 2 * * *'
  workflow_dispatch:

permissions:
  contents: read

concurrency: soak

jobs:
  soak:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # ci.yml explains the options of the container.
    container:
      image: debian:13
      options: --privileged --init --volume /dev:/dev --volume /tmp
    steps:
      - name: Install the tools that the following actions need
        run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The suite `upgrade` builds an earlier commit.
          fetch-depth: 0
      - uses: ./.github/actions/setup
      # A cache entry cannot change, so each run saves a new entry and restores the latest one.
      - uses: actions/cache/restore@v4
        with:
          path: var/soak.json
          key: soak-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: soak-
      # The checkout belongs to another user, and the soak asks git for the commit.
      - run: git config --global --add safe.directory "$PWD" && npm ci
      # The kubelets need cgroup v1, which GitHub's runners lack.
      - run: npm run soak -- --minutes 120 --skip kubelets
      - uses: actions/cache/save@v4
        if: always()
        with:
          path: var/soak.json
          key: soak-${{ github.run_id }}-${{ github.run_attempt }}
      - name: Keep the console logs of the guests
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: vm-logs
          path: var/vm-logs
          if-no-files-found: ignore
