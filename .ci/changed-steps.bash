# The steps of `.ci/run --changed`, which sources this file.
: "${target:?}" "${scratch:?}" "${all_parts:?}" "${plan=}"

# changed_row FEATURES TARGET FILTER...: runs a line of the plan, in the terms of .ci/changed-paths.
changed_row() {
  local features="--features=$1"
  [ "$1" != all ] || features=--all-features
  export CARGO_TARGET_DIR="$target/changed" CARGO_INCREMENTAL=1
  case "$2" in
    lint) cargo clippy --locked "$features" --lib -- -D warnings ;;
    build) shared cargo build --locked "$features" --all-targets ;;
    doc) shared with_tests cargo test --locked "$features" --doc ;;
    servers) server_tests nextest "$features" --test=connect "${@:3}" ;;
    lib | bins) repeated shared .ci/nextest "$features" "--$2" "${@:3}" ;;
    *) repeated shared .ci/nextest "$features" "--test=$2" "${@:3}" ;;
  esac
}

changed_steps() {
  local features name filters arguments word words=()
  step formatting cargo fmt --check
  while read -r -u 3 features name filters; do
    read -r -a arguments <<<"$filters"
    [ "$name" = steps ] || step "$name${filters:+ ($filters)}, features $features" without_warnings changed_row "$features" "$name" "${arguments[@]}"
  done 3<<<"$plan"
  mapfile -t words < <(sed -n 's/^[^ ]* steps //p' <<<"$plan" | tr ' _' '\n ')
  [ "${#words[@]}" = 0 ] || run_parts "${all_parts[@]}"
  for word in "${words[@]}"; do
    grep -qF "$word" "$scratch/verdicts" || step "$word" eval 'echo "error: no step has this name"; false'
  done
}
