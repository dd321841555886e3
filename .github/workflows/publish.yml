# Pushes the images and the chart of a GitHub release to a registry, when its draft is published.
name: Publish

on:
  release:
    types: [published]

permissions:
  contents: read
  packages: write

env:
  REGISTRY: ${{ vars.REGISTRY }}

defaults:
  run:
    shell: bash

jobs:
  push:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - name: Download the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          gh release download "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --dir dist
          cd dist
          sha256sum --check SHA256SUMS
      - name: Log in to the registry
        env:
          REGISTRY_USER: ${{ vars.REGISTRY_USER || github.actor }}
          # The workflow's own token goes only to GitHub's registry.
          REGISTRY_PASSWORD: ${{ startsWith(vars.REGISTRY, 'ghcr.io/') && github.token || secrets.REGISTRY_PASSWORD }}
        run: |
          docker login "${REGISTRY%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_PASSWORD"
          helm registry login "${REGISTRY%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_PASSWORD"
      - name: Push the images and the chart
        run: |
          version=${GITHUB_REF_NAME#v}
          for name in stor stor-nfs; do
            image=$REGISTRY/$name:$version
            for architecture in amd64 arm64; do
              docker load --input "dist/$name-image-$version-$architecture.tar.gz"
              docker tag "$name:$version" "$image-$architecture"
              docker push "$image-$architecture"
            done
            docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          done
          helm push "dist/stor-$version.tgz" "oci://$REGISTRY/charts"
