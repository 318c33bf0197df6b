name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    # The tests install their tools from Debian, and some mount file systems.
    container:
      image: rust:1.100.1-trixie
      options: --init --privileged
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with: {python-version: "3.15"}
      - uses: actions/setup-node@v5
        with: {node-version: "26"}
      - uses: actions/setup-java@v5
        with: {distribution: temurin, java-version: "25"}
      - run: git config --global --add safe.directory "$PWD"
      - run: tests/run

  release-files:
    if: github.ref_type == 'tag' || github.event_name == 'workflow_dispatch'
    needs: test
    runs-on: ubuntu-24.04
    # Buildah needs the privileges.
    container:
      image: rust:1.100.1-trixie
      options: --init --privileged
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with: {python-version: "3.15"}
      - run: git config --global --add safe.directory "$PWD"
      - run: config/package/build
      - uses: actions/upload-artifact@v4
        with:
          name: release-files
          path: target/package
          if-no-files-found: error
