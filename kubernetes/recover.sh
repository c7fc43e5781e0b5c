#!/bin/sh
# Usage: [NAMESPACE=dmiod] recover.sh [--accept-missing-legs] [--timeout SECONDS]
#
# Turns the leg files on the nodes into volumes, claims and snapshots of the cluster. See docs/tasks/kubernetes.md.
set -eu
status=0
driver() { kubectl --namespace "${NAMESPACE:-dmiod}" "$@"; }
deleted=$(kubectl get crd dmiodvolumes.dmiod.io dmiodnodes.dmiod.io --output 'jsonpath={..deletionTimestamp}') &&
  [ -z "$deleted" ] || {
  echo 'The CRDs are missing or being deleted. See "Recover from the deletion of the CRDs" in docs/tasks/kubernetes.md' >&2
  exit 1
}
pods=$(driver get pods --selector app.kubernetes.io/component=node --output name)
labels=$(for pod in $pods; do
  driver exec "$pod" --container agent -- sh -ec 'cd "$DATA_DIR"; for leg in $(ls legs); do
    sed "s/^/$NODE_NAME /" "labels/$leg.json" || echo "$NODE_NAME:$leg"; done' || exit
done)
objects=$(printf %s "$labels" | driver exec -i deployment/dmiod-controller --container controller -- dmiod-csi recover "$@") ||
  status=1
[ -z "$objects" ] || printf %s "$objects" | kubectl apply --server-side --field-manager dmiod --filename -
exit $status
