_target_: fedlocal.tracking.MlflowTracker
experiment: fedlocal
uri: null         # null uses MLFLOW_TRACKING_URI, or else mlflow.db in the working directory
name: null        # run name; null uses the job's overrides, except those of tracking
artifacts: true   # upload summary.json, partition.npz, and model.safetensors or adapter/
