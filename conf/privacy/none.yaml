# No differential privacy. The keys of the other options are listed so that a sweep over privacy can
# set them.
_target_: fedlocal.builders.components.nothing
clip: 1.0
noise: null
epsilon: null
delta: 1.0e-5
rounds: null
place: null
answers: null
first_clip: null
quantile: null
clip_rate: null
seed: null
assume_public: false
