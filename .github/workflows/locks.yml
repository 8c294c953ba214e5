name: Python locks

on:
  schedule:
    - cron: "17 4 1 * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  update:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write # to push a branch
      pull-requests: write # to propose it
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - run: pipx install uv
      # A release that turns out to be broken or malicious is usually withdrawn within days.
      # In the week after a lower bound is raised to a new release, this therefore finds none.
      - run: make lock LOCK_ARGS="--upgrade --exclude-newer $(date --date '7 days ago' --iso-8601)"
      - name: Open a pull request
        env:
          GH_TOKEN: ${{ github.token }}
          BRANCH: locks-${{ github.run_id }}-${{ github.run_attempt }}
        run: |
          git diff --quiet && exit
          git switch --create "$BRANCH"
          git -c user.name="$GITHUB_WORKFLOW" -c user.email= commit --all --message "Update the Python locks"
          gh auth setup-git
          git push origin "$BRANCH"
          gh pr create --head "$BRANCH" --title "Update the Python locks" --body "If the tests have not started, close and reopen this."
