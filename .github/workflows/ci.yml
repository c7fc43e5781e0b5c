# Runs .ci/run, the same script that contributors run, as two jobs, so that lint and `npm test` report first.
name: CI

on:
  push:
    branches: [main]
    tags: ['v*']
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    container:
      image: debian:12
      # The tests use io_uring, ptrace, mounts and namespaces, which an unprivileged container forbids. The host's /dev
      # makes new loop devices visible. --init reaps the processes that the tests orphan when they kill a daemon.
      # /tmp is a volume, because overlayfs does not support nonblocking reads.
      options: --privileged --init --volume /dev:/dev --volume /tmp
    steps:
      - name: Install the tools that the following actions need
        run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/run first

  integration:
    needs: quick
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: debian:12
      options: --privileged --init --volume /dev:/dev --volume /tmp
    steps:
      - name: Install the tools that the following actions need
        run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/run second
      - name: Keep the package that the guest tests installed
        uses: actions/upload-artifact@v4
        with:
          name: package
          path: var/dmiod_*.deb
          if-no-files-found: error
      - name: Keep the console logs of the guests
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: vm-logs
          path: var/vm-logs
          if-no-files-found: ignore
