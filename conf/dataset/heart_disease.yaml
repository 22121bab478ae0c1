# The UCI heart disease data. Each of the four hospitals is a client.
defaults:
  - _self_
  - override /partition@_global_.partition: natural
  - override /model@_global_.model: logistic

_target_: fedlocal.data.heart_disease
path: ???             # folder with UCI's four files processed.*.data
test_fraction: 0.2    # fraction of each hospital's patients held out for testing
seed: 0               # seed of the train/test split
indicators: false     # true adds input columns that indicate missing values
per_hospital: false   # true fits medians, means and standard deviations for each hospital
# Preprocessing file with publicly known ranges and categories; null fits them on the data.
preparation: null
