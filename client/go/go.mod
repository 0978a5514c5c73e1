module github.com/lockring/lockring/client/go

go 1.27
