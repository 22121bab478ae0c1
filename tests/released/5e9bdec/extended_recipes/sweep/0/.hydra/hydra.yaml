hydra:
  run:
    dir: outputs/${now:%Y-%m-%d}/${now:%H-%M-%S-%f}${as_ending:${name}}
  sweep:
    dir: ./sweep
    subdir: ${hydra.job.num}
  launcher:
    _target_: hydra_plugins.fedlocal_sweeps.LocalLauncher
    n_jobs: 1
  sweeper:
    _target_: hydra_plugins.fedlocal_sweeps.GridSweeper
    max_batch_size: null
    params: null
  help:
    app_name: fedlocal
    header: '${hydra.help.app_name} is powered by Hydra.

      '
    footer: 'Powered by Hydra (https://hydra.cc)

      Use --hydra-help to view Hydra specific help

      '
    template: "fedlocal: train one model over K clients that take H local steps between\
      \ two\nsynchronisations, and see what that costs and saves: accuracy, bytes,\
      \ seconds.\n\nusage: fedlocal [-m] [group=option ...] [key=value ...]\n\nGroups\
      \ and their options (group.key=value sets a key inside, for example partition.alpha=1):\n\
      $APP_CONFIG_GROUPS\nMain keys:\n  K=8  clients                      lr=0.1 \
      \            step size of a local step\n  H=10  local steps in a round     \
      \ batch_size=32      0 takes a client's all\n  steps=1000  local steps in all\
      \    participation=1.0  share of the clients in each round\n  rounds=N  in place\
      \ of steps       seed=0  dtype=float32|float64  device=auto|cpu|cuda\n\nExamples:\n\
      \  fedlocal\n  fedlocal strategy=vrl_sgd partition.alpha=0.05 K=16 H=20 rounds=100\n\
      \  fedlocal -m strategy=local_sgd,vrl_sgd H=1,10,50 partition.alpha=0.05,0.5,100\n\
      \  fedlocal strategy=double_compression uplink=qsgd tracking=wandb tracking.mode=offline\n\
      \  fedlocal dataset=mnist dataset.root=DIR model=lenet5\n  fedlocal --cfg job\
      \                the whole configuration\n  fedlocal-report multirun       \
      \   table and curves over finished runs\n  fedlocal-cite vrl_sgd           \
      \  BibTeX of a strategy's papers\n  eval \"$$(fedlocal -sc install=bash)\" \
      \ TAB completes, in this shell\n\nA run leaves metrics.csv, curves.png and more\
      \ in outputs/, a sweep (-m) in multirun/."
  hydra_help:
    template: 'Hydra (${hydra.runtime.version})

      See https://hydra.cc for more info.


      == Flags ==

      $FLAGS_HELP


      == Configuration groups ==

      Compose your configuration from those groups (For example, append hydra/job_logging=disabled
      to command line)


      $HYDRA_CONFIG_GROUPS


      Use ''--cfg hydra'' to Show the Hydra config.

      '
    hydra_help: ???
  hydra_logging:
    version: 1
    root: null
    disable_existing_loggers: false
  job_logging:
    version: 1
    formatters:
      simple:
        format: '%(message)s'
        class: fedlocal.utils.outputs.OneLine
    handlers:
      console:
        class: logging.StreamHandler
        formatter: simple
        stream: ext://sys.stdout
    root:
      level: WARNING
      handlers:
      - console
    disable_existing_loggers: false
  env: {}
  mode: MULTIRUN
  searchpath:
  - file://mine
  callbacks:
    table:
      _target_: fedlocal.report.sweep.SweepReport
      format: 4
    requeue:
      _target_: fedlocal.cli.slurm.Requeue
  output_subdir: ${records_folder:${hydra.runtime.output_dir}}
  overrides:
    hydra:
    - hydra.searchpath=[file://mine]
    - hydra.sweep.dir=./sweep
    - hydra.mode=MULTIRUN
    task:
    - dataset=npz
    - dataset.path=images.npz
    - experiment=other_model
    - seed=0
    - rounds=1
    - checkpoint.keep=True
  job:
    name: main
    chdir: false
    override_dirname: checkpoint.keep=True,dataset.path=images.npz,dataset=npz,experiment=other_model,rounds=1,seed=0
    id: '0'
    num: 0
    config_name: config
    env_set: {}
    env_copy: []
    config:
      override_dirname:
        kv_sep: '='
        item_sep: ','
        exclude_keys: []
  runtime:
    version: 1.3.8
    version_base: '1.3'
    cwd: /tmp/tmp1aj77ia6
    config_sources:
    - path: hydra.conf
      schema: pkg
      provider: hydra
    - path: fedlocal.conf
      schema: pkg
      provider: main
    - path: mine
      schema: file
      provider: hydra.searchpath in command-line
    - path: ''
      schema: structured
      provider: schema
    output_dir: /tmp/tmp1aj77ia6/sweep/0
    choices:
      experiment: other_model
      tracking: none
      runtime: vmapped
      augment: none
      availability: null
      attack: null
      guard: stop
      deadline: none
      faults: none
      clock: constant
      privacy: null
      companion: null
      sampling: null
      mixing: null
      correction: null
      inner: null
      outer_rate: null
      rate: null
      period: epochs
      strategy: fedavg
      dataset: npz
      partition: iid
      loss: null
      model: logistic
      downlink: identity
      uplink: identity
      hydra/env: default
      hydra/callbacks: null
      hydra/job_logging: stdout
      hydra/hydra_logging: none
      hydra/hydra_help: default
      hydra/help: default
      hydra/sweeper: grid
      hydra/launcher: local
      hydra/output: default
  verbose: false
