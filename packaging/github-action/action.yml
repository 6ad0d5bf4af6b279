name: Deploy with dray
description: Installs dray, deploys a Compose project and waits for its rolling update.
inputs:
  key:
    description: The output of `dray deploy-key add`. By default, the variable DRAY_DEPLOY_KEY.
  host:
    description: Comma-separated addresses of managers. By default, those in the key.
  files:
    description: Compose files, one per line. By default, compose.yaml.
  env-files:
    description: Files with variables for the Compose files, one per line.
  project:
    description: The project's name. By default, the one in the Compose file.
  build:
    description: Whether to build all images, not only missing ones.
    default: "false"
  dry-run:
    description: Whether to only show what would change.
    default: "false"
  timeout:
    description: How long to wait for the update.
    default: 10m
  working-directory:
    description: The directory to deploy from.
    default: .
  install-only:
    description: Whether to only put `dray` on the PATH of later steps.
    default: "false"
outputs:
  exit-status:
    description: That of `dray up`; 3 means rolled back, and 4 timed out.
    value: ${{ steps.deploy.outputs.exit-status }}
runs:
  using: composite
  steps:
    - id: python
      uses: actions/setup-python@v6
      with:
        python-version: "3.15"
        update-environment: false
    - shell: bash
      run: bash "$GITHUB_ACTION_PATH/install.sh"
      env:
        PYTHON: ${{ steps.python.outputs.python-path }}
    # Inputs go through variables: an expression in `run` would be executed as shell code.
    - id: deploy
      shell: bash
      run: bash "$GITHUB_ACTION_PATH/deploy.sh"
      working-directory: ${{ inputs.working-directory }}
      env:
        INPUT_KEY: ${{ inputs.key }}
        INPUT_HOST: ${{ inputs.host }}
        INPUT_FILES: ${{ inputs.files }}
        INPUT_ENV_FILES: ${{ inputs.env-files }}
        INPUT_PROJECT: ${{ inputs.project }}
        INPUT_BUILD: ${{ inputs.build }}
        INPUT_DRY_RUN: ${{ inputs.dry-run }}
        INPUT_TIMEOUT: ${{ inputs.timeout }}
        INPUT_INSTALL_ONLY: ${{ inputs.install-only }}
