# Deployment only: SuperNode i is client i and starts with --data.
defaults:
  - _self_
  - override /partition@_global_.partition: natural

_target_: fedlocal.data.on_nodes
num_clients: ${K}
columns: null       # on the server: columns.json of `fedlocal-deploy describe`, for tables
preparation: null   # on the server: public knowledge in place of columns.json
input_shape: null   # shape of one input, for example [8,8]; null: columns tells it
num_classes: null   # null for regression, or where columns tells it
test: null          # on the server: a table, a .npz or a folder of images
# As for dataset=csv; they add to what columns.json says.
group: null
missing: []
units: []
positive: null
indicators: false
# Set by the server when the SuperNodes are connected, and by each SuperNode.
sizes: null
tested: null
own: null
own_client: 0
own_classes: null
learnt: []
