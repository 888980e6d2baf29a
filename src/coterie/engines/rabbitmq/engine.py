open_engine=None
