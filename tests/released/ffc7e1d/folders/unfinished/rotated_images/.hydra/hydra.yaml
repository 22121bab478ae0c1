hydra:
  run:
    dir: unfinished/rotated_images
  sweep:
    dir: multirun/${now:%Y-%m-%d}/${now:%H-%M-%S-%f}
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
    template: "fedlocal: train one model on K clients that take H local steps between\
      \ two\nsynchronizations, and measure accuracy, communicated bytes and simulated\
      \ time.\n\nusage: fedlocal [-m] [group=option ...] [key=value ...]\n\nWhat each\
      \ group chooses:\n  strategy    the federated method             dataset   \
      \    the data\n  model       the network                      partition    \
      \ the split of the data over clients\n  loss        the loss function      \
      \          metrics       metrics besides loss and accuracy\n  rate        learning\
      \ rate scheduler          outer_rate    scheduler of the server's learning rate\n\
      \  period      local steps or epochs per round  inner         the clients' optimizer\n\
      \  mixing      the aggregation rule             sampling      client selection\n\
      \  correction  a change of the local gradients  companion     a personalized\
      \ model for each client\n  uplink      compression of the updates       downlink\
      \      compression of the broadcast\n  privacy     differential privacy    \
      \         attack        Byzantine clients\n  augment     data augmentation \
      \               guard         what to do about diverged updates\n  clock   \
      \    simulated speeds of the clients  deadline      a time limit for each round\n\
      \  faults      clients that drop out            availability  when clients can\
      \ be selected\n  runtime     how and where clients run        tracking     \
      \ W&B, MLflow or TensorBoard\n  experiment  a ready-made sweep or recipe\n\n\
      Groups and their options (group.key=value sets a key inside, for example partition.alpha=1):\n\
      $APP_CONFIG_GROUPS\nMain keys:\n  K=8  clients                      lr=0.1 \
      \            learning rate of the clients\n  H=10  local steps in a round  \
      \    batch_size=32      0 is the full batch\n  steps=1000  local steps in total\
      \  participation=1.0  fraction of the clients in each round\n  rounds=N  in\
      \ place of steps       seed=0  dtype=float32|float64  device=auto|cpu|cuda\n\
      \nExamples:\n  fedlocal strategy=vrl_sgd partition.alpha=0.05 K=16 H=20 rounds=100\n\
      \  fedlocal -m strategy=local_sgd,vrl_sgd H=1,10,50 partition.alpha=0.05,0.5,100\n\
      \  fedlocal strategy=double_compression uplink=qsgd tracking=wandb tracking.mode=offline\n\
      \  fedlocal dataset=mnist dataset.root=DIR model=lenet5\n  fedlocal --cfg job\
      \                the whole configuration\n  fedlocal-report multirun       \
      \   table and curves over finished runs\n  fedlocal-check --quick          \
      \  check the installation and its device\n  fedlocal-cite vrl_sgd          \
      \   BibTeX of a strategy's papers\n  eval \"$$(fedlocal -sc install=bash)\"\
      \  TAB completes, in this shell\nA run writes metrics.csv, curves.png and more\
      \ to outputs/, and a sweep (-m) to multirun/."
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
  mode: RUN
  searchpath: []
  callbacks:
    size:
      _target_: fedlocal.cli.sweep_size.SweepSize
    table:
      _target_: fedlocal.report.sweep.SweepReport
      format: 7
    requeue:
      _target_: fedlocal.cli.slurm.Requeue
    tasks:
      _target_: fedlocal.cli.slurm.JoinTasks
    stored_conf:
      _target_: fedlocal.cli.sweep_conf.SweepConf
  output_subdir: ${records_folder:${hydra.runtime.output_dir}}
  overrides:
    hydra:
    - hydra.run.dir=unfinished/rotated_images
    - hydra.mode=RUN
    task:
    - dataset=npz
    - dataset.path=text/images.npz
    - model=logistic
    - augment=crop_flip
    - augment.padding=1
    - augment.rotation=20
    - strategy=fedavg
    - H=2
    - batch_size=4
    - rounds=16
    - dtype=float64
    - device=cpu
    - evaluate.every=16
    - checkpoint.every=1
  job:
    name: main
    chdir: false
    override_dirname: H=2,augment.padding=1,augment.rotation=20,augment=crop_flip,batch_size=4,checkpoint.every=1,dataset.path=text/images.npz,dataset=npz,device=cpu,dtype=float64,evaluate.every=16,model=logistic,rounds=16,strategy=fedavg
    id: ???
    num: ???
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
    cwd: /tmp/tmp7tib05gv
    config_sources:
    - path: hydra.conf
      schema: pkg
      provider: hydra
    - path: fedlocal.conf
      schema: pkg
      provider: main
    - path: ''
      schema: structured
      provider: schema
    output_dir: /tmp/tmp7tib05gv/unfinished/rotated_images
    choices:
      experiment: null
      tracking: none
      runtime: vmapped
      augment: crop_flip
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
      period: null
      strategy: fedavg
      dataset: npz
      partition: dirichlet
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
