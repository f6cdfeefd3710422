#!/bin/sh
# Build the nodes' image from the last commit that changed a path in `node-files`, and print its tag.
# Run this in the root of your repository. See docs/containers.md.
#
# `node-files` lists everything that the state machine imports or reads, one file or directory on
# each line. The tag changes only with those or the Containerfile, so other commits restart no node.
# Build your web servers' image from the latest commit, under another name.
set -euf
commit=$(git rev-parse --verify "${1:-HEAD}^{commit}")
files=$(git show "$commit:node-files" 2>/dev/null | tr -d '\r')
if [ -n "$files" ]; then
    # In a shallow clone, the oldest commit seems to have changed every file.
    [ "$(git rev-parse --is-shallow-repository)" = false ] || { echo "run git fetch --unshallow" >&2; exit 1; }
    for file in $files; do
        git cat-file -e "$commit:$file" || { echo "node-files: $file is mistyped, or a submodule" >&2; exit 1; }
    done
    commit=$(git rev-list -1 "$commit" -- node-files Containerfile $files)
fi
commit=$(git rev-parse --short=12 "$commit")
# A second build could install other packages under the same name, and would restart the nodes.
if ! docker image inspect "shop:$commit" >/dev/null 2>&1; then
    git archive "$commit" | docker build --file Containerfile --build-arg "RAFT_RELEASE=$commit" --tag "shop:$commit" - >&2
fi
docker tag "shop:$commit" shop:latest
echo "shop:$commit"
