# Custom attack: attack=own attack._target_=mine.Attack, with mine.py in the working directory. The
# class inherits from fedlocal.UpdateAttack or fedlocal.DataAttack. Pass keyword arguments as
# +attack.size=3.
_target_: ???
