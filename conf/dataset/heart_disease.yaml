# Four hospitals: each is a client.
defaults:
  - _self_
  - override /partition@_global_.partition: natural
  - override /model@_global_.model: logistic

_target_: fedlocal.data.heart_disease
path: ???             # folder with the four files processed.*.data of UCI
test_fraction: 0.2    # share of each hospital
seed: 0               # seed of the train/test split
indicators: false     # true adds columns that mark missing values
per_hospital: false   # true fits medians, means and deviations per hospital
preparation: null     # file with ranges and categories that are public knowledge; null: fitted
