name: Periodic checks

on:
  schedule:
    - cron: "43 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
          # Some tests start earlier releases.
          fetch-depth: 0
      - uses: actions/setup-python@v7.0.0
        with:
          python-version-file: .python-version
      - uses: actions/setup-go@v7.0.0
        with:
          go-version-file: conformance/go/go.mod
          cache: false
      - uses: mamba-org/setup-micromamba@v3.0.0
        with:
          init-shell: none
      - run: .ci/on-a-runner make periodic HOSTED=1 MINUTES=300
        # If a piece hangs, this step has to fail before the job is cancelled, or no result is uploaded.
        timeout-minutes: 335
      # A failure is a result too, and has to reach the gate.
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v7.0.1
        with:
          name: docs
          path: /checkout/docs

  # This is a job of its own, so that no test runs beside a token that may write.
  propose:
    needs: checks
    if: ${{ !cancelled() }}
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      actions: read # to download the results
      contents: write # to push a branch
      pull-requests: write # to propose it
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - name: Open a pull request
        env:
          GH_TOKEN: ${{ github.token }}
          BRANCH: periodic-${{ github.run_id }}-${{ github.run_attempt }}
        run: |
          gh run download "$GITHUB_RUN_ID" --name docs --dir "$RUNNER_TEMP/docs"
          cp -R "$RUNNER_TEMP/docs" .
          git add docs
          git diff --cached --quiet && exit
          git switch --create "$BRANCH"
          git -c user.name="$GITHUB_WORKFLOW" -c user.email= commit --message "Store the results of the periodic checks"
          gh auth setup-git
          git push origin "$BRANCH"
          gh pr create --head "$BRANCH" --title "Store the results of the periodic checks" --body "If the tests have not started, close and reopen this."
