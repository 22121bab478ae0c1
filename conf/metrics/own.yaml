# Custom metric: metrics=own metrics.own._target_=mine.my_metric, with mine.py in the working
# directory. The target is a function (outputs, targets) that returns one number for the whole
# evaluation set, or a class such as torchmetrics.classification.MulticlassF1Score. Pass keyword
# arguments as +metrics.own.beta=2. The column is named test_own; for another name, use
# +metrics.NAME._target_=mine.my_metric. A function (model, batches) needs the decorator
# @fedlocal.ModelMetric. A dict of numbers gives one column test_own_KEY for each key.
own:
  _target_: ???
