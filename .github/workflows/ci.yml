# Runs .ci/run, the same script that contributors run, as two jobs, so that lint and `npm test` report first.
# The run for a tag leaves the three artifacts of a release: package, image and chart. It publishes nothing.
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
      image: debian:13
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
      - name: Check that the tag matches the version
        if: github.ref_type == 'tag'
        run: |
          expected=v$(node -p 'require("./package.json").version')
          if [ "$GITHUB_REF_NAME" != "$expected" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but the version in package.json needs the tag $expected."
            exit 1
          fi
      - run: .ci/run first

  integration:
    needs: quick
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: debian:13
      options: --privileged --init --volume /dev:/dev --volume /tmp
    steps:
      - name: Install the tools that the following actions need
        run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      # The checkout belongs to another user, and the script clones it.
      - run: git config --global --add safe.directory '*' && .ci/run second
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

  # This job needs no container, because the runner has Docker and Helm.
  image-and-chart:
    if: github.ref_type == 'tag'
    needs: integration
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Build the chart
        run: helm package kubernetes/chart --destination var
      - name: Build the image, and check that its programs start
        run: |
          version=${GITHUB_REF_NAME#v}
          docker build --file kubernetes/Containerfile --tag "dmiod:$version" .
          for program in dmio dmiod dmiod-csi; do
            test "$(docker run --rm "dmiod:$version" "$program" --version)" = "$version"
          done
          docker save --output "var/dmiod-image-$version.tar" "dmiod:$version"
      - uses: actions/upload-artifact@v4
        with:
          name: chart
          path: var/dmiod-*.tgz
          if-no-files-found: error
      - uses: actions/upload-artifact@v4
        with:
          name: image
          path: var/dmiod-image-*.tar
          if-no-files-found: error
