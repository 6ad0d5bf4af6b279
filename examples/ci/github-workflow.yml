# Save as .github/workflows/deploy.yml. The repository variable DRAY_DEPLOY_KEY is the output of:
#   dray deploy-key add ci --github acme/shop --branch main
name: Deploy
on:
  push:
    branches: [main]
concurrency: production
jobs:
  deploy:
    runs-on: ubuntu-latest
    permissions:
      contents: read
      id-token: write
    steps:
      - uses: actions/checkout@v5
      # Replace OWNER and COMMIT with your copy of dray, at the version that the cluster runs.
      - uses: OWNER/dray/packaging/github-action@COMMIT
        with:
          key: ${{ vars.DRAY_DEPLOY_KEY }}
        env:
          TAG: ${{ github.sha }}
