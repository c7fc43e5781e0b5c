name: Set up the tests
description: Installs Debian's Node.js and micromamba. The tests install the Debian packages that they need.
runs:
  using: composite
  steps:
    - run: apt-get install -y --no-install-recommends nodejs npm
      shell: bash
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
