name: Set up the tests
description: Installs Node.js and micromamba. The tests install the Debian packages that they need.
runs:
  using: composite
  steps:
    - run: apt-get install -y --no-install-recommends libatomic1
      shell: bash
    - uses: actions/setup-node@v6
      with:
        node-version: 26
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
