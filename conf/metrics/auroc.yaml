auroc:
  _target_: fedlocal.AUROC
