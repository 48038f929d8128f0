# Publishes a version when its tag is pushed: the images and the chart in the registry of the account that holds this
# repository, and the Python packages as files of the release.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

jobs:
  publish:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: azure/setup-helm@v4
      - name: Make room for the trainer image, which has 6 GB
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - name: Log in to the registry
        env:
          TOKEN: ${{ github.token }}
        run: |
          buildah login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$TOKEN"
          helm registry login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$TOKEN"
      - name: Build and push
        run: |
          pip install build
          .ci/publish "$GITHUB_REF_NAME" "ghcr.io/$GITHUB_REPOSITORY"
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --notes "CHANGELOG.md has the upgrade steps and the changes."
