# Users verify signatures against the path of this file, so it must keep its name.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

jobs:
  tests:
    uses: ./.github/workflows/tests.yml

  publish:
    needs: tests
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write # to create the release
      packages: write # to push the image and the chart
      id-token: write # to sign without a key
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - uses: sigstore/cosign-installer@v4.1.2
      - run: sudo apt-get update && sudo apt-get install --yes buildah qemu-user-static
      - run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
        env:
          GH_TOKEN: ${{ github.token }}
      - run: make publish
        env:
          REGISTRY: ghcr.io/${{ github.repository_owner }}
          SIGNING_KEY: keyless
          IMAGE_ARGS: --label=org.opencontainers.image.source=${{ github.server_url }}/${{ github.repository }}
      - run: gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --notes "See [the changelog]($CHANGELOG)."
        env:
          GH_TOKEN: ${{ github.token }}
          CHANGELOG: ${{ github.server_url }}/${{ github.repository }}/blob/${{ github.ref_name }}/CHANGELOG.md
