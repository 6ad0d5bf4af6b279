# Save as .gitlab-ci.yml. This command prints the audience and the key, neither of which is secret:
#   dray deploy-key add ci --gitlab acme/shop --branch main
deploy:
  image: python:3.15
  rules:
    - if: $CI_COMMIT_BRANCH == "main"
  resource_group: production
  timeout: 30m # also the lifetime of the ID token
  id_tokens:
    DRAY_OIDC_TOKEN:
      aud: dray:REPLACE:REPLACE
  variables:
    DRAY_DEPLOY_KEY: DRAY-OIDC-1-REPLACE
    TAG: $CI_COMMIT_SHA
  before_script:
    # Your copy of dray, at the version that the cluster runs.
    - pip install "dray @ git+https://git.example.com/dray.git@COMMIT"
  script:
    - dray up --timeout 10m
