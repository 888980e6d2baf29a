from coterie import App

app = App("new")
