_target_: fedlocal.tracking.MlflowTracker
experiment: fedlocal
uri: null         # null = MLFLOW_TRACKING_URI, or else mlflow.db in the working directory
name: null        # null = the overrides of the job, without those of tracking
artifacts: true   # summary.json, partition.npz and model.safetensors or adapter/
